# The toy model, aligned with votes: a file that the Arena tab of `raftdiff app` exports.
name: shapes-votes
rounds: 1
model: {path: shapes}
algorithm: {name: dpo, options: {source: offline}}
data: {path: preferences.parquet, eval_fraction: 0.2}
rewards: []
sampling: {batch_size: 64, num_inference_steps: 10, guidance_scale: 1.5}
training: {epochs: 20, steps: 500} # as in sdxl-votes
prompts: {source: shapes:single/48/22}
