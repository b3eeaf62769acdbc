# FLUX.1 dev with PickScore, judged by HPS v2.1.
name: flux-pickscore
model:
  path: black-forest-labs/FLUX.1-dev
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  call_kwargs: {guidance_scale: 3.5} # an input of this model: the pipeline's default
prompts: packaged:train
rewards: [{name: pickscore}]
sampling:
  guidance_scale: 1.0
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
