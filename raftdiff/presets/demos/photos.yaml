# A model of CIFAR-10 learns to draw cars. `raftdiff demo photos` runs RAFT with one seed, and `raftdiff compare` runs
# RAFT and its control with three (docs/results.md#photos).
name: photos
budget: null
base:
  rounds: 3
  model: {path: google/ddpm-cifar10-32, scheduler: DPMSolverMultistepScheduler}
  prompts: {source: [a photo of a car]}
  rewards:
    - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
  sampling: {samples_per_prompt: 32, batch_size: 8, num_inference_steps: 16}
  evaluation:
    every: 3
    seeds_per_prompt: 32
    held_out_rewards:
      - name: classifier
        label: vit-car-or-truck
        options:
          model: google/vit-base-patch16-224
          labels: [ambulance, beach wagon, cab, convertible, jeep, limousine, minivan, Model T, racer, sports car,
            fire engine, garbage truck, moving van, pickup, police van, tow truck, trailer truck]
      - {name: image-stats, label: sharpness, options: {metric: sharpness}}
  tracker: none
methods:
  raft: {}
  random:
    algorithm: {options: {selection: random}}
