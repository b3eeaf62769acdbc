# A model of CIFAR-10 learns to draw cars. `raftdiff demo photos` runs RAFT with one seed, and `raftdiff compare` runs
# RAFT and its control with three (docs/public-models.md#photos).
name: photos
budget: null
base:
  rounds: 2
  model: {path: google/ddpm-cifar10-32, scheduler: DPMSolverMultistepScheduler}
  adapter: {rank: 16, targets: [to_q, to_k, to_v, to_out.0, time_emb_proj]}
  prompts: {source: [a photo of a car]}
  rewards:
    - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
  # Images of 16 steps still lack the finest details. Without the anchor, the model blurs more in each round.
  algorithm: {name: raft, options: {keep: 8, baseline: false, anchor_below: 0.3}}
  sampling: {batch_size: 8, num_inference_steps: 16}
  training: {learning_rate: 4.0e-3, batch_size: 6, steps: 28, ema_decay: 0.8, caption_dropout: 0.0}
  evaluation:
    every: 2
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
  raft:
    sampling:
      samples_per_prompt: 64
      # Drafts only rank the seeds. They are blurred, so the best 8 are regenerated in 16 steps for training.
      draft: {steps: 6, keep: 8}
  # Eight random samples of 64 are distributed like any eight samples.
  random:
    algorithm: {options: {keep: 8, baseline: false, anchor_below: 0.3, selection: random}}
    sampling: {samples_per_prompt: 8}
