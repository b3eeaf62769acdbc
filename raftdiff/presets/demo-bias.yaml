# The toy model prefers cyan backgrounds, and learns to use all five equally often. `raftdiff demo bias` runs it.
name: demo-bias
model: {path: shapes}
rounds: 24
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
  every: 48 # so only the last round is evaluated, and previews stay within their share of the work
  seeds_per_prompt: 6
  max_final_seeds: 6
  other_prompts: []
  prompts: # evenly spaced among those of the source that name no background, because the first are all short
    - a large red cross
    - a blue triangle in the center
    - a small yellow circle
    - a purple circle
    - a blue cross on the right
    - a large red square
    - a small green circle
    - a large orange square at the bottom
    - a large red square in the center
    - a small orange cross in the center
    - a small red cross
    - a large green cross
    - a small blue cross
    - a blue triangle
    - a yellow square on the left
    - a purple triangle in the center
    - a small orange circle on the left
    - a large orange cross in the center
    - a large green cross in the center
    - a large orange triangle on the left
    - a red circle at the top
    - a blue square
    - a small green triangle
    - a purple triangle
    - a large orange triangle
    - a small purple circle
    - a green triangle at the bottom
    - a large red triangle on the right
    - a small green cross
    - a purple cross at the top
    - a green square on the left
    - a small blue square in the center
