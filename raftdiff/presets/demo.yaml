# The toy model learns a taste for dark backgrounds, unless the prompt names another. `raftdiff demo` runs it.
name: demo
model: {path: shapes}
rounds: 5 # a clear taste needs few images
rewards:
  - {name: image-stats, label: brightness, weight: -2.0, options: {metric: brightness}}
  - {name: aesthetic, weight: 0.5, options: {model: shapes, head: shapes}}
  # Diversity in pixels would be mostly that of the backgrounds, which this taste gives up.
  - {name: clip, weight: 2.0, options: {model: shapes, diversity: true}}
  - {name: shapes-oracle, weight: 1.0} # CLIP alone does not keep several objects apart
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, guidance_scale: 5.0}
prompts:
  per_round: 16
  source:
    - a green cross
    - a yellow circle
    - a purple circle on a white background
    - a purple triangle
    - an orange circle
    - an orange square
    - a large red circle on a pink background
    - a large red triangle
    - a small red triangle
    - a small purple circle
    - a large blue circle on a gray background
    - a large green cross
    - a large red square
    - a small purple cross
    - a large green triangle on a cyan background
    - a small orange triangle
    - two purple triangles
    - three orange triangles
    - two blue crosses on a white background
    - two yellow squares
    - two green crosses
    - three yellow squares
    - two green triangles on a pink background
    - three green circles
    - three yellow triangles
    - three orange squares
    - three red circles on a gray background
    - three blue squares
    - three yellow crosses
    - three purple crosses
    - three orange circles on a cyan background
    - three purple squares
evaluation:
  every: 5
  num_interim_prompts: null
  held_out_rewards:
    - {name: shapes-rating}
  prompts: # one or several objects; the last third name a background, which must stay
    - a yellow triangle
    - a red circle
    - a purple square
    - three yellow circles
    - a green triangle
    - a blue cross
    - an orange triangle
    - three red triangles
    - a blue triangle
    - a green circle
    - a red triangle
    - three green crosses
    - a red cross
    - a purple cross
    - a green square
    - three blue triangles
    - a blue square
    - an orange cross
    - a yellow cross
    - two purple crosses
    - a blue circle
    - a red square
    - a yellow square
    - three purple circles
    - two yellow circles
    - two orange crosses
    - two red triangles
    - two red circles
    - two purple squares
    - three green squares
    - three red squares
    - two red crosses
    - three yellow triangles on a white background
    - three blue squares on a white background
    - a purple square on a pink background
    - three orange squares on a pink background
    - a green triangle on a cyan background
    - two yellow squares on a cyan background
    - an orange triangle on a gray background
    - three red crosses on a gray background
    - two blue triangles on a gray background
    - two green triangles on a white background
    - a red triangle on a pink background
    - three green triangles on a pink background
    - a red cross on a cyan background
    - three purple crosses on a cyan background
    - a green square on a gray background
    - three orange triangles on a gray background
