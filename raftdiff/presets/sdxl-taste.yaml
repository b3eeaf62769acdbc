# Stable Diffusion XL with PickScore and CLIP, judged by HPS v2.1.
name: sdxl-taste
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024 # SDXL cannot generate at 512 pixels
  width: 1024
  gradient_checkpointing: true
  vae_slicing: true
rounds: 48 # 3,072 images, as a hard task needs: docs/recipe.md#the-length-of-a-run
prompts: {source: "packaged:train", per_round: 16}
rewards: [{name: pickscore}, {name: clip}]
sampling:
  samples_per_prompt: 4
  batch_size: 4
  num_inference_steps: 20 # the default of ComfyUI
  guidance_scale: 5.0 # the pipeline's default
evaluation:
  prompts: packaged:held-out
  every: 12
  num_interim_prompts: 24
  held_out_rewards: [{name: hpsv2.1}]
