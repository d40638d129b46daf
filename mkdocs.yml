# Build it with `make docs`, which first links the repository's files into build/pages.
site_name: horovod_dpsgd
site_description: Decentralized parallel SGD for PyTorch, for slow links, stragglers and fault tolerance
docs_dir: build/pages
site_dir: build/site
use_directory_urls: false  # so that build/site/index.html also opens without a server, though search needs one
exclude_docs: __pycache__/

nav:
  - Overview: README.md
  - Getting started:
      - Installation: docs/installation.md
      - "Tutorial: images, text, speech": docs/tutorial-programs.md
      - "Tutorial: fault tolerance": docs/tutorial.md
      - A first run on two hosts: docs/two-hosts.md
      - Concepts and glossary: docs/concepts.md
      - Choosing the options: docs/choosing.md
      - Would DPSGD help?: docs/headroom.md
      - Examples: examples/README.md
  - Your own script:
      - From Horovod to DPSGD: docs/horovod.md
      - From DDP to DPSGD: docs/ddp.md
      - Using DecentralizedOptimizer: docs/library.md
      - Trainer, accelerate, Lightning: docs/frameworks.md
      - Checkpoints: docs/checkpoints.md
      - Adam and the learning rate: docs/rescaling.md
  - Clusters:
      - Several hosts: docs/hosts.md
      - Compression for slow links: docs/compression.md
      - Stragglers: docs/stragglers.md
      - MPI and GPUs: docs/cluster.md
  - Fault tolerance:
      - Elastic jobs: docs/elastic.md
      - Elastic jobs on a cluster: docs/elastic-cluster.md
      - The secret and encryption: docs/elastic-security.md
      - Guarantees: docs/guarantees.md
  - Training commands:
      - Recipes, data and runs: docs/training.md
      - Images and speech: docs/data.md
      - Text: docs/text.md
      - Acoustic models: docs/acoustic-models.md
      - Fine-tuning: docs/fine-tuning.md
      - Fine-tuning Whisper: docs/whisper.md
      - Evaluating and predicting: docs/inference.md
      - Your own network or task: docs/own-models.md
  - Troubleshooting: docs/troubleshooting.md
  - Reference:
      - API: docs/reference.md
      - Commands and environment variables: docs/commands.md
      - Recipe keys: docs/recipe-keys.md
      - Data and model options: docs/options.md
      - Stored formats: docs/formats.md
      - Special cases: docs/special-cases.md
      - Side effects: docs/side-effects.md
  - Results: results/README.md
  - Project:
      - How it works: docs/how-it-works.md
      - Contributing: CONTRIBUTING.md
      - Changelog: CHANGELOG.md

# Other pages outside docs/ are reached by links
not_in_nav: |
  /benchmarks/
  /hostfiles/
  /patches/
  /results/
  /tests/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  features: [content.code.copy, navigation.sections, navigation.footer, search.highlight]

extra_css: [docs/site.css]

markdown_extensions:
  - admonition
  - sane_lists  # a numbered list keeps its first number
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub

plugins:
  - search
