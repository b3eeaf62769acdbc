# Z-Image in 8 bits with PickScore, judged by HPS v2.1.
name: zimage-pickscore
model:
  path: Tongyi-MAI/Z-Image
  quantization: int8 # to fit 16 GB
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  gradient_checkpointing: true
  offload: components # its large text encoder runs layer by layer
# Rounds of 24 x 4 images keep most of the gain of the default 32 x 8: docs/recipe.md#fewer-images
prompts: {source: "packaged:train", per_round: 24}
rewards: [{name: pickscore}]
sampling:
  samples_per_prompt: 4
  batch_size: 4
  num_inference_steps: 28
  guidance_scale: 5.0 # 4 in the pipeline's formula
evaluation:
  prompts: packaged:held-out
  every: 4 # other rounds are checked on 16 images
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
