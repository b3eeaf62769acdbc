# In few steps, a model of CIFAR-10 generates mostly animals. A class balance reward makes it generate more vehicles.
# `raftdiff demo bias` runs this with one seed, and `raftdiff compare` with three (docs/public-models.md#bias).
name: bias
budget: null
base:
  # Each round moves the model towards the rarer class, however little rarer it is. A third one swings back.
  rounds: 2
  model:
    path: google/ddpm-cifar10-32
    scheduler: DPMSolverMultistepScheduler
    call_kwargs: {timesteps: [999, 799, 599, 400, 220, 70]}
  adapter: {rank: 16, targets: [to_q, to_k, to_v, to_out.0, time_emb_proj]}
  prompts: {source: []}
  rewards:
    - name: balance
      options: {model: google/siglip-base-patch16-224, classes: [a photo of an animal, a photo of a vehicle]}
  combine: sum
  algorithm: {name: raft, options: {keep: 8, baseline: false, anchor_below: 0.3}}
  # Class fractions are computed per batch.
  sampling: {samples_per_prompt: 48, batch_size: 48, num_inference_steps: 6}
  training: {learning_rate: 4.0e-3, batch_size: 6, steps: 28, timesteps: sampler, ema_decay: 0.8, caption_dropout: 0.0}
  evaluation:
    every: 2
    seeds_per_prompt: 48
    held_out_rewards:
      - {name: image-stats, label: sharpness, options: {metric: sharpness}}
      - name: classifier
        label: vit-vehicle
        options:
          model: google/vit-base-patch16-224
          labels: [ambulance, beach wagon, cab, convertible, jeep, limousine, minivan, Model T, racer, sports car,
            fire engine, garbage truck, moving van, pickup, police van, tow truck, trailer truck, airliner, airship,
            warplane, aircraft carrier, container ship, fireboat, lifeboat, liner, speedboat]
  tracker: none
methods:
  raft: {}
