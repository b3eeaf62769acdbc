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
evaluation: {prompts: "shapes:bare/24", seeds_per_prompt: 8, max_final_seeds: 8, other_prompts: []}
