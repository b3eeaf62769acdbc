# Z-Image Turbo with the gradient of PickScore (ReFL), judged by HPS v2.1.
name: zimage-turbo
model:
  path: Tongyi-MAI/Z-Image-Turbo
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
rounds: 4 # also with another algorithm
prompts: {source: "packaged:train", per_round: 24}
rewards: [{name: pickscore}]
algorithm: reward-gradient
sampling:
  samples_per_prompt: 4
  num_inference_steps: 8 # diffusers
  guidance_scale: 1.0 # none: it is distilled
evaluation:
  prompts: packaged:held-out
  every: 4
  num_interim_prompts: null
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
