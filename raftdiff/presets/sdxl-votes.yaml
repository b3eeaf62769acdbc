# Stable Diffusion XL with your votes, 50 or more. They train a reward for RAFT; `--algorithm dpo` trains on the pairs.
name: sdxl-votes
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024
  width: 1024
data: {path: preferences.parquet} # the Vote tab of `raftdiff app` exports it
rewards: [{name: preference, label: votes}] # without a path, it is fitted to the data
prompts: packaged:train
sampling: {samples_per_prompt: 4, guidance_scale: 5.0}
evaluation:
  prompts: packaged:held-out
  every: 2
  seeds_per_prompt: 1
  held_out_rewards: [{name: clip}] # falls if the images ignore their prompts
