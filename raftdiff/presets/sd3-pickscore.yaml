# Stable Diffusion 3.5 medium with PickScore, judged by HPS v2.1.
name: sd3-pickscore
model:
  path: stabilityai/stable-diffusion-3.5-medium
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
prompts: packaged:train
rewards: [{name: pickscore}]
sampling:
  num_inference_steps: 28 # the pipeline's default
  guidance_scale: 4.5
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
