site_name: saferetry
site_description: A PyMongo client with safe retries, idempotent handlers and a Kafka consumer.
strict: true
site_dir: .out/site
extra_css: [site.css]
exclude_docs: "*.py"
theme:
  name: material
  font: false  # the site must work without a network
  features: [content.code.copy, navigation.footer, navigation.sections, toc.follow]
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
  - index.md
  - replica-set.md
  - Protect existing code:
      - A service or task queue: existing-service.md
      - A Kafka consumer loop: existing-consumer.md
      - frameworks.md
  - Write a new consumer:
      - Tutorial: tutorial.md
      - Consumers and batching: kafka.md
      - typed-messages.md
      - schema-registry.md
      - dead-letters.md
      - Outbox: outbox.md
      - testing.md
  - Operate:
      - operations.md
      - worker.md
      - tracing.md
      - kafka-deployment.md
      - credentials.md
      - servers.md
      - runbook.md
      - repair.md
      - sharding.md
      - upgrading.md
  - In depth:
      - retryable-writes.md
      - idempotent-handlers.md
      - transactions.md
      - types.md
      - Your own sessions: sessions.md
      - deadlines.md
      - contention.md
      - partitions.md
      - outbox-relay.md
  - Reference:
      - guarantees.md
      - glossary.md
      - performance.md
      - Settings, errors and formats: reference.md
      - command-line.md
      - api.md
      - Changelog: changes.md
  - Internals:
      - architecture.md
      - design.md
      - mechanisms.md
      - how-it-is-tested.md
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_section_style: list
            extensions: [docs/examples_as_code.py]
            filters: ["!^_"]
            members_order: source
            heading_level: 2
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_bases: false
            separate_signature: true
            show_signature_annotations: false
markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.snippets: {check_paths: true}
  - pymdownx.superfences
  - tables
  - toc: {permalink: true}
validation:
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn}
