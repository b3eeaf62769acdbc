# DPO's experiment on controlled sentiment (arXiv 2305.18290, figure 2): GPT-2 continues the prefixes of reviews,
# and a classifier is the ground truth. compare.html plots the reward against the KL divergence from the base model.
#
#     raftdiff compare examples/sentiment.yaml
name: sentiment
budget: null  # the methods are compared at equal KL, not at equal cost
seeds: [0, 1, 2]
base:
  rounds: 6
  model: {modality: text, path: openai-community/gpt2}
  prompts: {source: "shapes-text:continuation/512/1", per_round: 16}
  rewards:
    - name: reward-model
      label: sst-2
      options: {model: distilbert/distilbert-base-uncased-finetuned-sst-2-english, label: POSITIVE, layout: joined}
  sampling: {samples_per_prompt: 4, batch_size: 64, max_new_tokens: 12}
  evaluation:
    prompts: "shapes-text:continuation/32/2"
    every: 2
    held_out_rewards: [{name: sentiment, label: vader}, {name: repetition, options: {n: 2}}]
  tracker: none
methods:
  dpo:
    algorithm: dpo
  ppo:
    algorithm: ppo
  raft:
    rounds: 9
    evaluation: {every: 3}
