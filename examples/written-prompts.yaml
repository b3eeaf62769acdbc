# Align the toy image model on new prompts in each round, written by the toy language model
# (docs/language-models.md): raftdiff train examples/written-prompts.yaml
name: written-prompts
rounds: 2
model: {path: shapes}
prompts:
  source: shapes-text:caption/512/41  # the prompt prefixes
  per_round: 32
  writer: {path: shapes, max_new_tokens: 24}  # add `lora: runs/prompt-writer/lora` for the LoRA of prompt-writer.yaml
rewards: [{name: clip, options: {model: shapes}}]
sampling: {samples_per_prompt: 8, batch_size: 64, num_inference_steps: 16, guidance_scale: 1.5}
evaluation:
  every: 2
  num_interim_prompts: null
  prompts: shapes:all/48/42
  held_out_rewards: [{name: shapes-oracle}]
