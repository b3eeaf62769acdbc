# The toy model prefers cyan backgrounds, and learns to use all five equally often. `raftdiff demo bias` runs it.
name: demo-bias
model: {path: shapes}
rounds: 12
rewards:
  - name: balance
    options:
      model: shapes
      classes:
        - a shape on a white background
        - a shape on a black background
        - a shape on a gray background
        - a shape on a pink background
        - a shape on a cyan background
sampling: {batch_size: 64, num_inference_steps: 10, guidance_scale: 5.0}
prompts: {source: "shapes:single/240/77"}
evaluation:
  every: 24 # so only the last round is evaluated, and previews stay within their share of the work
  seeds_per_prompt: 8
  max_final_seeds: 8
  other_prompts: []
  prompts: # the first of the source that name no background
    - a large red cross
    - a small blue square
    - a green cross on the right
    - a blue triangle in the center
    - a small blue circle
    - a small red square
    - a blue square on the right
    - a small yellow circle
    - a small red circle
    - a blue cross
    - a red cross
    - a purple circle
    - a purple cross
    - an orange square
    - a purple square
    - a blue cross on the right
    - a blue triangle at the top
    - a small red square on the left
    - a blue circle
    - a large red square
    - a large red cross on the right
    - a yellow triangle
    - a small green circle
    - a yellow cross
