# A model of CIFAR-10 learns to draw cars. `raftdiff demo photos` runs RAFT with one seed, and `raftdiff compare` runs
# the papers and a control (docs/results.md#photos).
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
          classes: [a photo of a car, a photo of a truck, a photo of an airplane, a photo of a ship, a photo of a bird,
            a photo of a cat, a photo of a deer, a photo of a dog, a photo of a frog, a photo of a horse]
      - name: classifier
        label: vit-car-or-truck
        options:
          model: google/vit-base-patch16-224
          top1: true
          labels: [ambulance, beach wagon, cab, convertible, jeep, limousine, minivan, Model T, racer, sports car,
            fire engine, garbage truck, moving van, pickup, police van, tow truck, trailer truck]
      - {name: image-stats, label: sharpness, options: {metric: sharpness}}
  tracker: none
methods:
  raft: {}
  rest: {algorithm: rest, seeds: 1, rounds: 24, evaluation: {every: 24}} # about as many passes: only every fourth samples
  dpo: {algorithm: dpo, seeds: 1}
  random: {algorithm: {options: {selection: random}}, seeds: 1}
