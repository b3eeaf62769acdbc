site_name: raftdiff
site_description: Align text-to-image and language models with rewards.
docs_dir: docs
exclude_docs: |
  /notebooks/runs/
  /notebooks/votes/
strict: true

theme:
  name: material
  font: false  # nothing is loaded from other sites
  features: [navigation.tabs, navigation.indexes, navigation.top, navigation.footer, toc.follow, content.code.copy, search.suggest, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo, accent: indigo, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo, accent: indigo, toggle: {icon: material/weather-sunny, name: Light}}

plugins:
  - search
  - offline  # search works without a server too
  - mkdocs-jupyter: {include_requirejs: false, execute: true, allow_errors: false, execute_ignore: [free-gpu.ipynb]}  # it needs a GPU
  - mkdocstrings:
      handlers:
        python:
          paths: [., typings]
          options:
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            separate_signature: true
            show_if_no_docstring: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false

hooks: [tools/docs/notebook_links.py]
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js]

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}  # GitHub's anchors

validation:
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn}

nav:
  - Get started: index.md
  - Recipes:
      - SD 1.5 on a free GPU: notebooks/free-gpu.ipynb
      - SDXL with your reward: sdxl-reward.md
      - SDXL with your example images: example-images.md
      - SDXL with your votes: sdxl-votes.md
      - Remove a bias: bias.md
      - Trade two goals: two-goals.md
      - Large models: large-models.md
      - GPU time and memory: gpu.md
      - Troubleshooting: troubleshooting.md
  - Guides:
      - Models: models.md
      - Few-step models: few-step-models.md
      - Rewards: rewards.md
      - Your own data: data.md
      - Use and configure the LoRA: lora.md
      - The default recipe: recipe.md
      - Choosing an algorithm: algorithms.md
      - DPO and policy gradients: dpo-and-policy-gradients.md
      - Language models: language-models.md
      - AI feedback: ai-feedback.md
      - Web app: app.md
      - Distributed training: several-gpus.md
      - Notebooks:
          - Align with your own reward: notebooks/own-reward.ipynb
          - Train on votes with DPO: notebooks/votes.ipynb
          - Compare algorithms: notebooks/compare.ipynb
          - Read a run folder with pandas: notebooks/run-folder.ipynb
  - Reference:
      - CLI, settings and Python API: reference.md
      - How the verdict decides: verdicts.md
      - Results: results.md
      - What has not been measured: experimental.md
      - Guarantees: guarantees.md
      - Extending: extending.md
  - For contributors:
      - Design: design.md
      - Internals: internals.md
      - Built-in toy models: toy-model.md
