# Krea 2 Raw in 4 bits with PickScore, judged by HPS v2.1.
# Sources: docs/large-models.md#sources-of-the-settings
name: krea2
rounds: 4 # 120 updates, as for FLUX.1
model:
  path: krea/Krea-2-Raw # Krea recommends training on Raw, and using the LoRA with Turbo
  quantization: nf4 # to fit 16 GB
  height: 512 # as for FLUX.1; `raftdiff evaluate runs/krea2 --height 1024 --width 1024` checks the size of use
  width: 512
  gradient_checkpointing: true # musubi-tuner
  offload: components # its large text encoder runs layer by layer
adapter: {rank: 32} # musubi-tuner
prompts: {source: packaged:train, per_round: 48} # 48 x 16 images: Flow-Factory on other models
rewards: [{name: pickscore}]
sampling:
  samples_per_prompt: 16
  batch_size: 2 # ours
  num_inference_steps: 28 # diffusers
  guidance_scale: 5.5 # 4.5 in the pipeline's formula: diffusers
  pruning: auto # measured on your model and rewards: docs/algorithms.md#pruning
training: # as for FLUX.1
  learning_rate: 1.0e-4 # musubi-tuner
  batch_size: 8
  epochs: 5
  timesteps: logit-normal
  ema_decay: 0.98
evaluation: {prompts: packaged:held-out, every: 2, held_out_rewards: [{name: hpsv2.1}]}
