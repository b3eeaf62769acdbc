# Stable Diffusion XL learns the subject or style of your example images (--references FOLDER), judged by held-out ones.
name: sdxl-like
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024 # SDXL cannot generate at 512 pixels
  width: 1024
algorithm: sft
rounds: 4 # also with another algorithm
prompts: {source: "packaged:train", per_round: 24} # for other algorithms
rewards: # they choose the round to export; equal weights, not tuned
  - {name: reference-similarity}
  - {name: clip} # falls if the images ignore their prompts
sampling:
  samples_per_prompt: 4
  guidance_scale: 5.0 # the pipeline's default
evaluation:
  prompts: packaged:held-out
  every: 2
  num_interim_prompts: null
