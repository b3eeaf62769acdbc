# The toy model with aesthetic + CLIP on single objects, which it learns to draw large and centered.
name: shapes-aesthetic
model: {path: shapes}
rounds: 5 # an easy task needs few images
prompts: {source: shapes:open/144/11, per_round: 16}
rewards:
  - {name: aesthetic, weight: 0.5, options: {model: shapes, head: shapes}}
  - {name: clip, weight: 3.0, options: {model: shapes}}
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, guidance_scale: 5.0}
evaluation:
  every: 5
  num_interim_prompts: null
  held_out_rewards:
    - {name: shapes-rating}
    - {name: shapes-oracle}
  # The default settings were chosen on other prompts, the first 48 of shapes:open/96/12. These are the other 48.
  prompts:
    - an orange circle
    - a green square on a white background
    - a purple triangle
    - a red circle on a black background
    - an orange square on a pink background
    - a blue square on a pink background
    - a green triangle
    - a red triangle
    - a red cross on a white background
    - a red circle on a cyan background
    - a yellow cross on a cyan background
    - an orange square on a white background
    - an orange cross on a white background
    - a yellow cross
    - a yellow square on a black background
    - an orange triangle
    - a blue circle on a pink background
    - a blue square on a cyan background
    - a yellow square
    - a green cross on a white background
    - a green square
    - a blue triangle on a black background
    - a blue circle on a white background
    - a purple circle on a gray background
    - a purple square
    - a red triangle on a cyan background
    - a blue square on a white background
    - a red cross on a gray background
    - a blue square on a gray background
    - an orange cross on a gray background
    - a blue triangle on a cyan background
    - a yellow triangle on a black background
    - an orange square on a black background
    - an orange cross on a pink background
    - a green circle
    - a red square on a gray background
    - a green cross on a cyan background
    - a purple square on a pink background
    - an orange triangle on a cyan background
    - a yellow triangle on a cyan background
    - an orange triangle on a white background
    - a blue triangle on a pink background
    - a purple cross on a cyan background
    - an orange square
    - a blue triangle on a gray background
    - a purple square on a cyan background
    - a purple triangle on a white background
    - a green cross
