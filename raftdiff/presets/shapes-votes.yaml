# The toy model, aligned with votes: a file that the Arena tab of `raftdiff app` exports.
name: shapes-votes
model: {path: shapes}
data: {path: preferences.parquet}
rewards: [{name: preference, label: votes}] # without a path, it is fitted to the data
rounds: 8
prompts: {source: shapes:open/144/11, per_round: 8}
sampling: {samples_per_prompt: 4, batch_size: 64, num_inference_steps: 10, rollout_steps: 6, guidance_scale: 5.0}
evaluation: {every: 8, held_out_rewards: [{name: shapes-oracle}]}
