# Anima with PickScore, judged by HPS v2.1.
# Sources: docs/large-models.md#sources-of-the-settings
name: anima
rounds: 6 # 288 updates: ours, twice those of SD 3.5 because of the low learning rate
model:
  path: circlestone-labs/Anima-Base-v1.0-Diffusers # the version for training LoRAs: model card
  height: 512 # the model card's smallest; `raftdiff evaluate runs/anima --height 1024 --width 1024` checks the size of use
  width: 512
  gradient_checkpointing: true # to fit 12 GB
adapter: {rank: 32} # model card
prompts: {source: packaged:train, per_round: 48} # 48 x 16 images: Flow-Factory on other models
rewards: [{name: pickscore}]
sampling:
  samples_per_prompt: 16
  batch_size: 4 # to fit 12 GB
  num_inference_steps: 30 # model card: 30 to 50
  guidance_scale: 4.0 # model card, diffusers
  pruning: auto # measured on your model and rewards: docs/algorithms.md#pruning
training: # as for SD 3.5
  learning_rate: 2.0e-5 # model card
  batch_size: 8
  epochs: 8 # ours
  timesteps: logit-normal
  ema_decay: 0.98
evaluation: {prompts: packaged:held-out, every: 2, held_out_rewards: [{name: hpsv2.1}]}
