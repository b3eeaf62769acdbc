# Train a language model to write captions that the toy image model renders well (docs/language-models.md):
# raftdiff train examples/prompt-writer.yaml
name: prompt-writer
rounds: 5
model: {modality: text, path: shapes}
prompts: {source: shapes-text:caption/512/41, per_round: 64}
rewards:
  - name: generated-image  # CLIP measures how well the image fits the caption
    options:
      model: shapes
      steps: 8
      guidance: 1.5
      batch_size: 64
      rewards: [{name: clip, options: {model: shapes}}]
combine: sum
sampling: {samples_per_prompt: 8, batch_size: 64, max_new_tokens: 24}
evaluation:
  every: 5
  prompts: shapes-text:caption/64/42
  seeds_per_prompt: 2
  held_out_rewards:
    - name: generated-image  # the oracle checks whether everything in the caption is true of the image
      label: generated-image-strict
      options:
        model: shapes
        steps: 8
        guidance: 1.5
        batch_size: 64
        rewards: [{name: shapes-oracle, options: {strict: true}}]
