# The toy model learns the subject of your example images (--references FOLDER), as `sdxl-like` does.
name: shapes-like
model: {path: shapes}
algorithm: sft
rounds: 4
prompts: {source: shapes:open/144/11, per_round: 16} # for other algorithms
rewards: # with the toy CLIP, because DINOv2 and SigLIP would take many times as long as the training
  - {name: reference-similarity, options: {model: shapes}}
  - {name: clip, options: {model: shapes}}
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, guidance_scale: 5.0}
training: {batch_size: 8}
evaluation:
  prompts: # they name no object, which would compete with the subject
    - in the center
    - large
    - on a white background
    - on a black background
    - on a gray background
    - on a pink background
    - on a cyan background
  other_prompts: [] # `change without trigger` covers them
  every: 4
  early_stopping: false # on this model, the loss of two held-out examples rises before the subject is learned
  held_out_rewards:
    - {name: reference-similarity, label: held-out-examples, options: {model: shapes, contrast: 0}}
