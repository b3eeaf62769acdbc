# Krea 2 Raw in 4 bits with PickScore, judged by HPS v2.1.
name: krea2
model:
  path: krea/Krea-2-Raw # Krea recommends training on Raw, and using the LoRA with Turbo
  quantization: nf4 # to fit 16 GB
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  gradient_checkpointing: true
  offload: components # its large text encoder runs layer by layer
rounds: 48 # 3,072 images, as a hard task needs: docs/recipe.md#the-length-of-a-run
prompts: {source: "packaged:train", per_round: 16}
rewards: [{name: pickscore}]
sampling:
  samples_per_prompt: 4
  batch_size: 2
  num_inference_steps: 28 # diffusers
  guidance_scale: 5.5 # 4.5 in the pipeline's formula: diffusers
evaluation:
  prompts: packaged:held-out
  every: 12
  num_interim_prompts: 24
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
