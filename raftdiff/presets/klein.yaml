# FLUX.2 klein 4B with the gradient of PickScore (ReFL), judged by HPS v2.1.
name: klein
model:
  path: black-forest-labs/FLUX.2-klein-4B
  height: 512 # a quarter of the pixels of its own size, for time and memory
  width: 512
rounds: 4 # also with another algorithm
prompts: {source: "packaged:train", per_round: 24}
rewards: [{name: pickscore}]
algorithm: reward-gradient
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
