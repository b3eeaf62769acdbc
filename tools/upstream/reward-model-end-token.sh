#!/usr/bin/env bash
# transformers reads the score of an unpadded text one token early if the padding token is the end token.
#
# Many reward models have no padding token, and setting it to the end token is the usual remedy. A sequence classifier
# of a decoder reads its score at the last token that is not padding. For a text that ends with the end token this is
# then the token before it, even if nothing is padded and the attention mask says so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 transformers==5.27.1
"$folder/venv/bin/python" - <<'PYTHON'
import sys

import torch
import transformers
from transformers import LlamaConfig, LlamaForSequenceClassification

END = 1
torch.manual_seed(0)
size = dict(vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForSequenceClassification(LlamaConfig(**size, num_labels=1, bos_token_id=0, eos_token_id=END)).eval()
text = torch.tensor([[5, 9, 12, END]])

scores = {}
with torch.no_grad():
    each = model.score(model.model(input_ids=text).last_hidden_state)[0, :, 0]
    for padding in (None, END):
        model.config.pad_token_id = padding
        scores[padding] = model(input_ids=text, attention_mask=torch.ones_like(text)).logits.item()

print(f"transformers {transformers.__version__}, torch {torch.__version__}")
print("the score head at each of the four tokens:", [round(value, 3) for value in each.tolist()])
print(f"score of the text without a padding token: {scores[None]:.3f}")
print(f"score if the padding token is the end token: {scores[END]:.3f}")
early = abs(scores[END] - each[-2].item()) < 1e-6 < abs(scores[END] - scores[None])
print("The second score is that of the token before the end." if early else "CHANGED: both scores are that of the end.")
sys.exit(not early)
PYTHON
