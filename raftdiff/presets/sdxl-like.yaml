# Stable Diffusion XL with your example images (--references FOLDER) and CLIP, judged by held-out examples.
name: sdxl-like
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024 # SDXL cannot generate at 512 pixels
  width: 1024
  gradient_checkpointing: true
  vae_slicing: true
prompts: packaged:train
rewards: # equal weights, not tuned
  - {name: reference-similarity, label: content, options: {diversity: true}}
  - {name: reference-similarity, label: style, options: {compare: style}}
  - {name: clip} # keeps the images close to their prompts
sampling:
  batch_size: 4
  num_inference_steps: 30
  guidance_scale: 5.0 # the pipeline's default
  pruning: auto # measured on your model and rewards: docs/algorithms.md#pruning
  tiny_vae: madebyollin/taesdxl # for drafts and previews, if calibration finds it good enough
evaluation:
  prompts: packaged:held-out
  every: 2
