# Compare all algorithms on the toy model with the same number of denoiser passes. Each method has its paper's form,
# with settings that were tuned on other prompts than those below, and trains with three seeds.
name: compare
budget: 15000
seeds: [0, 1, 2]
base:
  model: {path: shapes, scheduler: DDIMScheduler}
  adapter: {rank: 16, targets: all}
  prompts: {source: shapes:open/144/31, per_round: 32}
  rewards:
    - {name: aesthetic, weight: 1.0, options: {model: shapes, head: shapes}}
    - {name: clip, weight: 3.0, options: {model: shapes}}
  sampling: {samples_per_prompt: 8, batch_size: 64, num_inference_steps: 10, guidance_scale: 1.5}
  training: {learning_rate: 3.0e-4, schedule: constant, batch_size: 32, steps: 64, ema_decay: 0.98}
  tracker: none
  evaluation:
    every: 2
    num_interim_prompts: null
    held_out_rewards: [{name: shapes-rating}, {name: shapes-oracle}]
    early_stopping: false # every method gets its whole budget
    seeds_per_prompt: 2
    prompts:
      - a blue circle on a cyan background
      - a blue circle on a pink background
      - a blue square
      - a blue square on a black background
      - a blue square on a cyan background
      - a blue square on a pink background
      - a blue square on a white background
      - a blue triangle on a gray background
      - a green circle
      - a green circle on a cyan background
      - a green circle on a pink background
      - a green circle on a white background
      - a green cross on a cyan background
      - a green square on a black background
      - a green square on a white background
      - a green triangle on a black background
      - a purple circle
      - a purple circle on a gray background
      - a purple circle on a white background
      - a purple cross on a black background
      - a purple cross on a cyan background
      - a purple triangle on a cyan background
      - a purple triangle on a pink background
      - a red circle on a black background
      - a red square on a gray background
      - a red square on a pink background
      - a red triangle
      - a red triangle on a gray background
      - a red triangle on a pink background
      - a yellow circle
      - a yellow circle on a cyan background
      - a yellow circle on a gray background
      - a yellow circle on a pink background
      - a yellow circle on a white background
      - a yellow cross
      - a yellow cross on a cyan background
      - a yellow cross on a gray background
      - a yellow square
      - a yellow square on a white background
      - a yellow triangle on a gray background
      - an orange circle on a cyan background
      - an orange cross on a gray background
      - an orange cross on a pink background
      - an orange square on a black background
      - an orange square on a white background
      - an orange triangle
      - an orange triangle on a cyan background
      - an orange triangle on a white background
methods:
  raft:
    algorithm: {options: {baseline: false}} # the paper's form
  random:
    algorithm: {options: {selection: random, baseline: false}}
  reward-gradient:
    algorithm: {name: reward-gradient, options: {variant: draft, reward_cap: null}}
    training: {learning_rate: 3.0e-3, steps: null, ema_decay: 0.0}
  rest:
    algorithm: {name: rest, options: {thresholds: [0.5, 0.75, 0.875], baseline: false}}
  dpo:
    algorithm: {name: dpo, options: {beta: 100, relative: false}}
    training: {ema_decay: 0.0}
  ddpo:
    algorithm: {name: policy-gradient, options: {clip: 1.0e-2, steps_per_sample: 5}}
    sampling: {guidance_scale: 1.0}
    training: {learning_rate: 3.0e-3, batch_size: 32, steps: null, ema_decay: 0.0}
    evaluation: {guidance_scales: [1.5]}
  nft:
    algorithm: {name: nft, options: {beta: 0.1, kl_weight: 0}}
    sampling: {guidance_scale: 1.0}
    training: {learning_rate: 3.0e-3, steps: null, ema_decay: 0.9, timesteps: uniform}
    evaluation: {guidance_scales: [1.5]}
  flow-dppo:
    algorithm: {name: policy-gradient, options: {form: divergence, clip: 1.0e-2, steps_per_sample: 5}}
    sampling: {guidance_scale: 1.0}
    training: {learning_rate: 3.0e-3, batch_size: 32, steps: null, ema_decay: 0.0}
    evaluation: {guidance_scales: [1.5]}
