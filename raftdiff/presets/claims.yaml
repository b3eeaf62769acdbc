# The toy model with aesthetic + CLIP, which benchmarks/claims repeats with other settings.
name: claims
rounds: 2
model: {path: shapes}
adapter: {rank: 16, targets: all}
prompts: {source: shapes:open/144/31, per_round: 64}
rewards:
  - {name: aesthetic, weight: 1.0, options: {model: shapes, head: shapes}}
  - {name: clip, weight: 3.0, options: {model: shapes}}
sampling: {samples_per_prompt: 8, batch_size: 64, num_inference_steps: 10, guidance_scale: 1.5}
training: {learning_rate: 3.0e-4, schedule: constant, batch_size: 32, steps: 64, ema_decay: 0.98}
evaluation:
  every: 2
  num_interim_prompts: null
  prompts: shapes:open/48/32
  seeds_per_prompt: 3
  held_out_rewards:
    - {name: shapes-rating}
    - {name: shapes-oracle}
tracker: none
