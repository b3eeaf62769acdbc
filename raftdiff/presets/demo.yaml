# The toy model learns to draw on black, unless the prompt names another background. `raftdiff demo` runs it.
name: demo
model: {path: shapes}
rounds: 5 # a clear taste needs few images
prompts: {source: shapes:all/192/11, per_round: 16}
rewards:
  - {name: image-stats, label: brightness, weight: -1.0, options: {metric: brightness}}
  - {name: aesthetic, weight: 0.25, options: {model: shapes, head: shapes}}
  # Diversity in pixels would be mostly that of the backgrounds, which this taste gives up.
  - {name: clip, weight: 1.0, options: {model: shapes, diversity: true}}
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, guidance_scale: 5.0}
evaluation:
  every: 5
  held_out_rewards:
    - {name: shapes-rating}
    - {name: shapes-oracle}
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
    - a yellow triangle on a white background
    - three blue squares on a white background
    - a purple square on a pink background
    - three orange squares on a pink background
    - a green triangle on a cyan background
    - two yellow squares on a cyan background
    - an orange triangle on a gray background
    - three red crosses on a gray background
    - a blue triangle on a white background
    - two green triangles on a white background
    - a red triangle on a pink background
    - three green triangles on a pink background
    - a red cross on a cyan background
    - three purple crosses on a cyan background
    - a green square on a gray background
    - three orange triangles on a gray background
