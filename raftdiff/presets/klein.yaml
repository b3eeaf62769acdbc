# FLUX.2 klein 4B with the gradient of PickScore (ReFL), judged by HPS v2.1.
name: klein
model:
  path: black-forest-labs/FLUX.2-klein-4B
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
  gradient_checkpointing: true
  offload: components # its large text encoder runs layer by layer
rounds: 4 # also with another algorithm
prompts: {source: "packaged:train", per_round: 24}
rewards: [{name: pickscore}]
algorithm: reward-gradient
training: {micro_batch_size: 1} # to fit 16 GB
sampling:
  samples_per_prompt: 4
  num_inference_steps: 4 # Black Forest Labs
  guidance_scale: 1.0 # none: Black Forest Labs
evaluation:
  prompts: packaged:held-out
  every: 4
  num_interim_prompts: null
  held_out_rewards: [{name: hpsv2.1}]
  full_size: {height: 1024, width: 1024}
