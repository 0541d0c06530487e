site_name: saferetry
site_description: A PyMongo client with safe retries, idempotent handlers and a Kafka consumer.
strict: true
site_dir: .out/site
extra_css: [site.css]
exclude_docs: |
  *.py
  __pycache__/
theme:
  name: material
  font: false  # the site must work without a network
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/weather-sunny, name: Light}
nav:
  - Manual:
      - Home: index.md
      - The client:
          - client.md
          - deadlines.md
          - bulk-writes.md
          - replica-set.md
      - Handlers:
          - idempotent-handlers.md
          - endpoint.md
          - handler-rules.md
          - frameworks.md
          - testing.md
          - types.md
          - objects.md
          - transactions.md
      - Kafka:
          - existing-consumer.md
          - Tutorial: tutorial.md
          - consumer.md
          - kafka.md
          - dead-letters.md
          - outbox.md
          - timers.md
      - Operate:
          - operations.md
          - sharded-clusters.md
          - worker.md
          - runbook.md
          - recovery.md
          - upgrading.md
      - Reference:
          - guarantees.md
          - performance.md
          - reference.md
          - api.md
          - command-line.md
          - Changelog: changes.md
  - For contributors:
      - contributing/architecture.md
      - contributing/glossary.md
      - contributing/design.md
      - contributing/stored-formats.md
      - contributing/relay.md
      - contributing/how-it-is-tested.md
      - contributing/benchmarks.md
hooks:
  - docs/changelog_links.py
  - docs/command_help.py
  - docs/offline_search.py
  - docs/wrong_and_right.py
extra:
  homepage: index.html
  # Written by offline_search.py. Under any other name, the plugin "offline" adds one from a CDN.
  polyfills: [assets/javascripts/instead-of-iframe-worker.js]
plugins:
  - search
  - offline  # links name files instead of folders, so the site can be opened from disk
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false}
            extensions: [docs/examples_as_code.py, docs/public_signatures.py]
            filters: ["!^_"]
            members_order: source
            heading_level: 3
            show_root_heading: true
            show_root_full_path: true
            show_source: false
            show_bases: false
            separate_signature: true
            show_signature_annotations: true
            merge_init_into_class: true
            show_overloads: false
            line_length: 88
markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.snippets: {check_paths: true}
  - pymdownx.superfences
  - tables
  - toc: {permalink: true}
validation:
  nav: {omitted_files: warn}
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn}
