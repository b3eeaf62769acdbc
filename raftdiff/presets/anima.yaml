# Anima with PickScore, judged by HPS v2.1.
name: anima
model:
  path: circlestone-labs/Anima-Base-v1.0-Diffusers # the version for training LoRAs: model card
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  gradient_checkpointing: true
rounds: 48 # 3,072 images, as a hard task needs: docs/recipe.md#the-length-of-a-run
prompts: {source: "packaged:train", per_round: 16}
rewards: [{name: pickscore}]
sampling:
  samples_per_prompt: 4
  batch_size: 4 # to fit 12 GB
  num_inference_steps: 30 # model card: 30 to 50
  guidance_scale: 4.0 # model card, diffusers
evaluation:
  prompts: packaged:held-out
  every: 12
  num_interim_prompts: 24
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
