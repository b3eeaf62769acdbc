# A model of CIFAR-10 learns to draw cars, or the class in `raftdiff demo photos --class NAME` (docs/results.md#photos).
name: photos
budget: null
base:
  rounds: 12
  model: {path: google/ddpm-cifar10-32, scheduler: DPMSolverMultistepScheduler}
  prompts: {source: [a photo of a car]}
  rewards:
    - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
  sampling: {samples_per_prompt: 32, batch_size: 8, num_inference_steps: 10}
  evaluation:
    every: 12
    seeds_per_prompt: 32
    held_out_rewards:
      - name: zero-shot
        label: siglip-car
        options:
          model: google/siglip-base-patch16-224
          classes: [a photo of a car, a photo of an airplane, a photo of a bird, a photo of a cat, a photo of a deer,
            a photo of a dog, a photo of a frog, a photo of a horse, a photo of a ship, a photo of a truck]
      - name: classifier
        label: vit-car
        options: {model: google/vit-base-patch16-224, top1: true, labels: [407, 436, 468, 511, 609, 627, 656, 661, 751, 817]}
  tracker: none
methods:
  raft: {}
