name: raft
output: runs
seed: 0
rounds: 1
budget: null
model:
  modality: image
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
  targets: all
  text_encoders: false
prompts:
  source: shapes:open/144/11
  per_round: 2
  writer: null
references: null
rewards:
- name: aesthetic
  weight: 1.0
  options:
    model: shapes
    head: shapes
  floor: null
  frames: null
  label: null
- name: clip
  weight: 3.0
  options:
    model: shapes
  floor: null
  frames: null
  label: null
combine: standardized
algorithm:
  name: raft
  options: {}
  replay: 0.3
  teacher: null
  server: null
sampling:
  samples_per_prompt: 8
  batch_size: 64
  num_inference_steps: 10
  trajectory_steps: null
  trajectory_sampler: sde
  sizes: []
  pruning: []
  tiny_vae: null
  audit_every: 48
  guidance_scale: 1.5
  temperature: 1.0
  top_p: 1.0
  max_new_tokens: 64
  stop: []
  vllm: null
training:
  learning_rate: 0.0006
  text_encoder_learning_rate: null
  optimizer: adamw
  epochs: null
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
  timesteps: high-noise
  ema_decay: 0.95
  save_every_steps: null
evaluation:
  every: 3
  prompts: shapes:single/2/0
  hold_out: true
  verify_rewards: true
  seeds_per_prompt: 1
  held_out_rewards:
  - name: shapes-rating
    weight: 1.0
    options: {}
    floor: null
    frames: null
    label: null
  - name: shapes-oracle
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
