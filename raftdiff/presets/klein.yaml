# FLUX.2 klein 4B with the gradient of PickScore (ReFL), judged by HPS v2.1.
# DiffusionOPSD is that project's ReFL recipe for Z-Image Turbo. Sources: docs/large-models.md#sources-of-the-settings
name: klein
rounds: 8 # 192 updates of 8 images: ours. DiffusionOPSD takes 100 of 576, on 8 GPUs
model:
  path: black-forest-labs/FLUX.2-klein-4B
  height: 512 # ours, to fit 16 GB; DiffusionOPSD has 1024
  width: 512
  gradient_checkpointing: true # DiffusionOPSD
  offload: components # its large text encoder runs layer by layer
adapter: {rank: 32, alpha: 64} # DiffusionOPSD
prompts: {source: packaged:train, per_round: 48} # DiffusionOPSD
rewards: [{name: pickscore}]
algorithm: {name: reward-gradient, options: {variant: refl, last_steps: 1}} # the last quarter: DiffusionOPSD
sampling:
  samples_per_prompt: 4 # ours
  batch_size: 4
  num_inference_steps: 4 # Black Forest Labs
  guidance_scale: 1.0 # none: Black Forest Labs
training:
  learning_rate: 1.0e-5 # DiffusionOPSD
  batch_size: 8 # ours
  micro_batch_size: 1 # DiffusionOPSD
  ema_decay: 0.9 # DiffusionOPSD
evaluation:
  prompts: packaged:held-out
  every: 2
  held_out_rewards: [{name: hpsv2.1}]
  on_reward_hacking: rollback # ours, because the loss does not cap the reward as DiffusionOPSD's does
