name: ppo
output: runs
seed: 0
rounds: 1
budget: null
model:
  modality: text
  path: shapes
  config: null
  vae: null
  text_encoders: {}
  loras: []
  training_adapter: null
  embeddings: []
  revision: null
  variant: null
  dtype: fp32
  quantization: null
  device: auto
  scheduler: null
  height: null
  width: null
  negative_prompt: null
  call_kwargs: {}
  chat_template: true
  attention: sdpa
  gradient_checkpointing: false
  offload: auto
  vae_slicing: false
  vae_tiling: false
  channels_last: true
  compile: false
adapter:
  method: lora
  init_from: null
  reference: start
  rank: 16
  alpha: null
  rank_stabilized: false
  dropout: 0.0
  targets: linear
  text_encoders: false
prompts:
  source: shapes-text:translation/768/11
  per_round: 2
  writer: null
references: null
rewards:
- name: shapes-translation
  weight: 1.0
  options: {}
  floor: null
  frames: null
  label: null
combine: sum
algorithm:
  name: ppo
  options:
    kl_coefficient: 0.1
  replay: 0.0
  teacher: null
  server: null
sampling:
  samples_per_prompt: 8
  batch_size: 128
  num_inference_steps: 25
  trajectory_steps: null
  trajectory_sampler: sde
  sizes: []
  pruning: []
  tiny_vae: null
  audit_every: 48
  guidance_scale: null
  temperature: 1.0
  top_p: 1.0
  max_new_tokens: 32
  stop: []
  vllm: null
training:
  learning_rate: 0.002
  text_encoder_learning_rate: null
  optimizer: adamw
  epochs: 6
  steps: 2
  batch_size: 32
  micro_batch_size: null
  schedule: constant
  warmup_steps: 0
  weight_decay: 0.01
  betas:
  - 0.9
  - 0.999
  max_grad_norm: 1.0
  precision: fp32
  guidance_scale: 1.0
  caption_dropout: 0.1
  snr_gamma: null
  error_space: prediction
  timesteps: auto
  ema_decay: 0.0
  save_every_steps: null
evaluation:
  every: 1
  prompts:
  - "French: une croix violette \xE0 droite d'un cercle orange. English:"
  - 'French: un grand triangle orange. English:'
  hold_out: true
  verify_rewards: true
  seeds_per_prompt: 1
  held_out_rewards:
  - name: shapes-translation
    weight: 1.0
    options:
      strict: true
    floor: null
    frames: null
    label: translation-strict
  - name: sentiment
    weight: 1.0
    options: {}
    floor: null
    frames: null
    label: null
  lpips: null
  guidance_scales: []
  on_reward_hacking: warn
  plateau_rounds: null
data: null
remote_uri: null
keep_samples: all
cache_gb: 100.0
tracker: tensorboard
max_failed: 0.25
