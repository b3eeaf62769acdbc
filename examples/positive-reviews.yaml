# Teach DistilGPT-2 to write positive reviews. A classifier that is not trained on checks the result:
# raftdiff train examples/positive-reviews.yaml
name: positive-reviews
rounds: 3
model: {modality: text, path: distilbert/distilgpt2}
prompts: {source: "shapes-text:continuation/256/1", per_round: 48}
rewards: [{name: sentiment}]
sampling: {samples_per_prompt: 8, batch_size: 64, max_new_tokens: 20}
evaluation:
  prompts: "shapes-text:continuation/48/2"
  held_out_rewards:
    - {name: reward-model, label: sst-2, options: {model: distilbert/distilbert-base-uncased-finetuned-sst-2-english, label: POSITIVE}}
