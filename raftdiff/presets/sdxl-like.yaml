# Stable Diffusion XL learns the subject or style of your example images (--references FOLDER), judged by held-out ones.
name: sdxl-like
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024 # SDXL cannot generate at 512 pixels
  width: 1024
  gradient_checkpointing: true
  vae_slicing: true
  vae_tiling: true # saves 4 GB of the reward gradients
algorithm: subject
# Rounds of 24 x 4 images keep most of the gain of the default 32 x 8: docs/recipe.md#fewer-images
prompts: {source: "packaged:train", per_round: 24}
rewards: # equal weights, not tuned
  - {name: reference-similarity}
  - {name: clip} # keeps the images close to their prompts
sampling:
  samples_per_prompt: 4
  batch_size: 4
  num_inference_steps: 20 # the default of ComfyUI
  guidance_scale: 5.0 # the pipeline's default
evaluation:
  prompts: packaged:held-out
  every: 4 # and after the supervised round; other rounds are checked on 16 images
