# Krea 2 Raw in 4 bits with PickScore, judged by HPS v2.1.
name: krea2
model:
  path: krea/Krea-2-Raw # Krea recommends training on Raw, and using the LoRA with Turbo
  quantization: nf4 # to fit 16 GB
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  gradient_checkpointing: true
  offload: components # its large text encoder runs layer by layer
prompts: packaged:train
rewards: [{name: pickscore}]
sampling:
  batch_size: 2
  num_inference_steps: 28 # diffusers
  guidance_scale: 5.5 # 4.5 in the pipeline's formula: diffusers
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
