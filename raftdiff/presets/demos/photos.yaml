# A model of CIFAR-10 learns to draw cars. `raftdiff demo photos` runs this with one seed and without the control, and
# `raftdiff compare` with all (docs/public-models.md#photos).
name: photos
budget: null
base:
  rounds: 2
  model:
    path: google/ddpm-cifar10-32
    scheduler: DPMSolverMultistepScheduler
    # From pure noise, and with a late last step, which keeps details.
    call: {timesteps: [999, 799, 599, 400, 220, 70]}
  adapter: {rank: 16, targets: linear}
  prompts: {source: [a photo of a car]}
  rewards:
    - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
  algorithm: {name: raft, options: {keep: 12}}
  sampling: {samples_per_prompt: 120, batch_size: 24, num_inference_steps: 6}
  training: {learning_rate: 2.0e-3, batch_size: 6, steps: 40, timesteps: logit-normal, caption_dropout: 0.0}
  evaluation:
    every: 2
    seeds_per_prompt: 32
    held_out_rewards:
      - {name: image-stats, label: sharpness, options: {metric: sharpness}}
      - &judge
        name: classifier
        label: vit-car-or-truck
        options:
          model: google/vit-base-patch16-224
          labels: [ambulance, beach wagon, cab, convertible, jeep, limousine, minivan, Model T, racer, sports car,
            fire engine, garbage truck, moving van, pickup, police van, tow truck, trailer truck]
  tracker: none
methods:
  raft: {}
  random:
    algorithm: {options: {keep: 12, selection: random}}
  # RAFT finds the few cars fast, and blurs them. NFT learns from all images, and needs many to be cars.
  raft-then-nft:
    rounds: 1
    adapter: {start: raft, reference: base}
    rewards:
      - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
      - {name: image-stats, label: sharpness, weight: 0.7, options: {metric: sharpness}}
    algorithm: {name: nft, options: {beta: 0.1, kl_weight: 0, max_advantage: 2.5}}
    sampling: {samples_per_prompt: 72}
    training: {learning_rate: 1.5e-3, batch_size: 8, steps: 30, ema_decay: 0.5}
    evaluation:
      held_out_rewards: [*judge]
