# The toy model, aligned with votes: a file that the Vote tab of `raftdiff app` exports.
name: shapes-votes
model: {path: shapes}
data: {path: preferences.parquet}
rewards: [{name: preference, label: votes}] # without a path, it is fitted to the data
prompts: {source: shapes:open/144/11, per_round: 16}
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, guidance_scale: 5.0}
evaluation: {every: 4, held_out_rewards: [{name: shapes-oracle}]}
