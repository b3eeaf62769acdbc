# The toy model, aligned only with CLIP, on captions that it does not always follow.
name: shapes-clip
model: {path: shapes}
rounds: 4
prompts: {source: shapes:single/1024/21, per_round: 32}
rewards:
  - {name: clip, weight: 1.0, options: {model: shapes}}
sampling: {samples_per_prompt: 8, batch_size: 64, num_inference_steps: 10, guidance_scale: 1.5}
# Few steps with little guidance are the settings of a distilled model, which this is not.
training: {target_drift: 0.1, timesteps: balanced}
evaluation:
  every: 4
  num_interim_prompts: null
  prompts: shapes:single/160/22
  guidance_scales: [1.5, 1.0]
  held_out_rewards:
    - {name: shapes-oracle}
    - {name: shapes-oracle, label: shapes-strict, options: {strict: true}}
    - {name: shapes-rating}
