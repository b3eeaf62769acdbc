# A model of CIFAR-10 learns to draw cars. `raftdiff demo photos` runs the first method with one seed, and
# `raftdiff compare` all of this (docs/public-models.md#photos).
name: photos
budget: null
base:
  rounds: 4
  model:
    path: google/ddpm-cifar10-32
    scheduler: DPMSolverMultistepScheduler
    # From pure noise, and with a late last step, which keeps details.
    call_kwargs: {timesteps: [999, 799, 599, 400, 220, 70]}
  adapter: {rank: 16, targets: [to_q, to_k, to_v, to_out.0, time_emb_proj]}
  prompts: {source: [a photo of a car]}
  rewards:
    - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
    - {name: image-stats, label: sharpness, weight: 0, options: {metric: sharpness}}
  # Images of six steps lack details. Without the anchor, the model learns that and blurs more in each round.
  algorithm: {name: raft, options: {keep: 8, anchor_below: 0.3}}
  sampling: {samples_per_prompt: 64, batch_size: 8, num_inference_steps: 6}
  training: {learning_rate: 4.0e-3, batch_size: 6, steps: 28, timesteps: sampler, ema_decay: 0.8, caption_dropout: 0.0}
  evaluation:
    every: 4
    seeds_per_prompt: 32
    held_out_rewards:
      - name: classifier
        label: vit-car-or-truck
        options:
          model: google/vit-base-patch16-224
          labels: [ambulance, beach wagon, cab, convertible, jeep, limousine, minivan, Model T, racer, sports car,
            fire engine, garbage truck, moving van, pickup, police van, tow truck, trailer truck]
  tracker: none
methods:
  raft:
    # The anchor only slows the blur, so RAFT also prefers the sharper of two cars.
    rewards:
      - {name: clip, label: siglip, options: {model: google/siglip-base-patch16-224}}
      - {name: image-stats, label: sharpness, weight: 0.4, options: {metric: sharpness}}
  # With SigLIP alone: RAFT, its control, and other methods in about the same time.
  raft-siglip-alone: {}
  random:
    algorithm: {options: {keep: 8, anchor_below: 0.3, selection: random}}
  ram:
    seeds: 1
    algorithm: {name: ram, options: {multiplier: 3, max_advantage: 3, norm_weight: 0.03}}
    training: {learning_rate: 2.0e-3, batch_size: 8, steps: 16}
  nft:
    seeds: 1
    algorithm: {name: nft, options: {beta: 1.0, kl_weight: 0, max_advantage: 3, norm_weight: 0.03}}
    training: {learning_rate: 1.5e-3, batch_size: 8, steps: 16}
  dpo:
    seeds: 1
    algorithm: {name: dpo, options: {beta: 5000, pairing: all, min_margin: 2.0}}
    training: {learning_rate: 1.5e-3, batch_size: 4, steps: 20}
  reward-gradient:
    seeds: 1
    algorithm: {name: reward-gradient, options: {last_steps: 6}}
    sampling: {samples_per_prompt: 40}
    training: {learning_rate: 1.0e-3, batch_size: 4, steps: 10}
