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
  - The client:
      - client.md
      - replica-set.md
      - retryable-writes.md
      - deadlines.md
  - Handlers:
      - A service or task queue: existing-service.md
      - idempotent-handlers.md
      - transactions.md
      - Your own sessions: sessions.md
      - contention.md
      - types.md
      - frameworks.md
      - testing.md
  - Kafka:
      - Keep your loop: existing-consumer.md
      - Tutorial: tutorial.md
      - Consumers and batching: kafka.md
      - partitions.md
      - typed-messages.md
      - schema-registry.md
      - dead-letters.md
      - Outbox: outbox.md
      - outbox-relay.md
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
  - Reference:
      - guarantees.md
      - glossary.md
      - performance.md
      - Settings, errors and formats: reference.md
      - command-line.md
      - api.md
      - Changelog: changes.md
  - For contributors:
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
