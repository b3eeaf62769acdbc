# Krea 2 Raw with PickScore, judged by HPS v2.1.
name: krea2
model:
  path: krea/Krea-2-Raw # Krea recommends training on Raw, and using the LoRA with Turbo
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
prompts: packaged:train
rewards: [{name: pickscore}]
sampling:
  num_inference_steps: 28 # diffusers
  guidance_scale: 5.5 # 4.5 in the pipeline's formula: diffusers
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
