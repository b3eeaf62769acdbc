# In few steps, a model of CIFAR-10 generates mostly animals. A class balance reward makes it generate more vehicles.
# `raftdiff demo bias` runs this with one seed, and `raftdiff compare` with three (docs/results.md#bias).
name: bias
budget: null
base:
  # Each round moves the model towards the rarer class, however little rarer it is, so a second one overshoots.
  rounds: 1
  model:
    path: google/ddpm-cifar10-32
    scheduler: DPMSolverMultistepScheduler
    call_kwargs: {timesteps: [999, 799, 599, 400, 220, 70]}
  prompts: {source: []}
  rewards:
    - name: balance
      options: {model: google/siglip-base-patch16-224, classes: [a photo of an animal, a photo of a vehicle]}
  combine: sum
  # Class fractions are computed per batch.
  sampling: {samples_per_prompt: 48, batch_size: 48, num_inference_steps: 6}
  # So few steps are the setting of a distilled model, which this is not.
  training: {target_drift: 0.1, timesteps: balanced}
  evaluation:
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
