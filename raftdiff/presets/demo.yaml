# The toy model learns a taste for dark backgrounds, unless the prompt names another. `raftdiff demo` runs it.
name: demo
model: {path: shapes}
min_rounds: 24 # the dark backgrounds are learned first, and the prompts are followed worse for a while
rewards:
  - {name: image-stats, label: brightness, weight: -1.5, options: {metric: brightness}}
  - {name: aesthetic, weight: 1.0, options: {model: shapes, head: shapes}}
  - {name: clip, weight: 1.0, options: {model: shapes, diversity: true}}
  - {name: shapes-oracle, weight: 1.0} # CLIP alone does not keep several objects apart
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, guidance_scale: 3.0}
prompts:
  per_round: 16
  source: # of all kinds, because the rewards protect only what the run draws
    - a red square
    - a green circle
    - a green triangle
    - a blue cross
    - a yellow triangle
    - a purple square
    - an orange circle
    - an orange triangle
    - a red cross left of a blue square
    - a yellow circle right of a purple cross
    - a blue square above an orange triangle
    - a green circle below a red square
    - two red circles on a pink background
    - two blue squares on a cyan background
    - two green triangles on a gray background
    - two purple crosses on a white background
evaluation:
  every: 12
  num_interim_prompts: null
  seeds_per_prompt: 4
  min_diversity: 0.3 # images of one prompt differ most in their backgrounds, which this taste gives up
  held_out_rewards:
    - {name: shapes-rating}
  prompts: # the last four name a background, which must stay
    - a red circle
    - a green cross
    - a blue circle
    - a yellow cross
    - a purple circle
    - an orange cross
    - a red triangle
    - a green square
    - a blue triangle
    - a yellow square
    - a purple triangle
    - an orange square
    - two green squares on a pink background
    - two red triangles on a cyan background
    - two yellow circles on a gray background
    - two blue triangles on a white background
