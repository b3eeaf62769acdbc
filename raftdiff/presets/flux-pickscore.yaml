# FLUX.1 dev in 4 bits with PickScore, judged by HPS v2.1.
name: flux-pickscore
model:
  path: black-forest-labs/FLUX.1-dev
  quantization: nf4 # to fit 16 GB
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  gradient_checkpointing: true
  offload: components # its large text encoder runs layer by layer
  call_kwargs: {guidance_scale: 3.5} # an input of this model: the pipeline's default
rounds: 48 # 3,072 images, as a hard task needs: docs/recipe.md#the-length-of-a-run
prompts: {source: "packaged:train", per_round: 16}
rewards: [{name: pickscore}]
sampling:
  samples_per_prompt: 4
  batch_size: 4
  num_inference_steps: 20
  guidance_scale: 1.0
evaluation:
  prompts: packaged:held-out
  every: 12
  num_interim_prompts: 24
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
