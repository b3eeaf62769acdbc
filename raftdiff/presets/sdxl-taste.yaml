# Stable Diffusion XL with PickScore and CLIP, judged by HPS v2.1.
name: sdxl-taste
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024 # SDXL cannot generate at 512 pixels
  width: 1024
prompts: packaged:train
rewards: [{name: pickscore}, {name: clip}]
sampling:
  guidance_scale: 5.0 # the pipeline's default
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
