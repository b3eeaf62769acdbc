# The toy edit model with a ground-truth reward for edits, aligned in minutes. `raftdiff demo edit` runs it.
name: demo-edit
rounds: 16
model: {path: shapes-edit}
prompts: {source: shapes-edit:all/1024/11, per_round: 64}
rewards:
  - {name: shapes-edit}
# Every layer. `all` leaves out some that other programs cannot load, and this model gains less without them.
adapter:
  targets: [conv_in, conv_out, conv, conv1, conv2, conv_shortcut, linear_1, linear_2, time_emb_proj, net.2,
            proj, proj_in, proj_out, q_proj, k_proj, v_proj, to_q, to_k, to_v, to_out.0]
# Many images with few samples each: with few images, the model memorizes them instead of learning instructions.
sampling: {samples_per_prompt: 2, batch_size: 64, num_inference_steps: 10, guidance_scale: 1.0}
# Few steps with little guidance are the settings of a distilled model, which this is not.
# This model learns less than half as much with the natural-gradient step as with AdamW.
training: {target_drift: 0.1, timesteps: balanced, optimizer: adamw}
evaluation:
  every: 16
  num_interim_prompts: null
  seeds_per_prompt: 2
  # The sampling settings were chosen on other prompts, shapes-edit:all/48/12.
  prompts: shapes-edit:all/128/13
  held_out_rewards:
    - {name: shapes-edit, label: edit-strict, options: {strict: true}}
