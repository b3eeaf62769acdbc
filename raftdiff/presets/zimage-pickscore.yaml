# Z-Image with PickScore, judged by HPS v2.1.
name: zimage-pickscore
model:
  path: Tongyi-MAI/Z-Image
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
prompts: packaged:train
rewards: [{name: pickscore}]
sampling:
  num_inference_steps: 28
  guidance_scale: 5.0 # 4 in the pipeline's formula
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
