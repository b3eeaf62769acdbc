# Stable Diffusion XL with your example images (--references FOLDER) and CLIP, judged by held-out examples.
# All but the rewards is as in sdxl-taste.
name: sdxl-like
rounds: 6 # 144 updates
model:
  path: stabilityai/stable-diffusion-xl-base-1.0
  variant: fp16
  height: 1024 # SDXL cannot generate at 512 pixels
  width: 1024
  gradient_checkpointing: true
  vae_slicing: true
adapter: {rank: 32} # Flow-GRPO and Flow-Factory on SD 3.5
prompts: {source: packaged:train, per_round: 48} # 48 x 16 images: Flow-Factory
rewards: # equal weights, not tuned
  - {name: reference-similarity, label: content, options: {diversity: true}}
  - {name: reference-similarity, label: style, options: {compare: style}}
  - {name: clip} # keeps the images close to their prompts
sampling:
  samples_per_prompt: 16
  batch_size: 4
  num_inference_steps: 30
  guidance_scale: 5.0 # the pipeline's default
  pruning: auto # measured on your model and rewards: docs/algorithms.md#pruning
  tiny_vae: madebyollin/taesdxl # for drafts and previews, if calibration finds it good enough
training: {learning_rate: 1.0e-4, batch_size: 8, epochs: 4, snr_gamma: 5.0, ema_decay: 0.98}
evaluation: {prompts: packaged:held-out, every: 2}
