# Anima with PickScore, judged by HPS v2.1.
name: anima
model:
  path: circlestone-labs/Anima-Base-v1.0-Diffusers # the version for training LoRAs: model card
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
prompts: packaged:train
rewards: [{name: pickscore}]
sampling:
  num_inference_steps: 30 # model card: 30 to 50
  guidance_scale: 4.0 # model card, diffusers
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
