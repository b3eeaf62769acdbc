# Stable Diffusion XL with your votes, 100 or more, by Diffusion-DPO.
name: sdxl-votes
rounds: 1
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024
  width: 1024
  gradient_checkpointing: true
  vae_slicing: true
algorithm: {name: dpo, options: {source: offline}}
data: {path: preferences.parquet, eval_fraction: 0.2} # the Arena tab of `raftdiff app` exports it
training:
  epochs: 20 # 250 updates on 100 votes
  steps: 500 # enough from 200 votes on
  save_every_steps: 100
# The rest is for the evaluation alone.
prompts: packaged:held-out
rewards: [] # held-out votes judge the model
sampling: {batch_size: 4, num_inference_steps: 20, guidance_scale: 5.0}
evaluation: {seeds_per_prompt: 1}
