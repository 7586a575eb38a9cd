# What is rendered, and what is written. Lists may be indented or not: helm's toYaml does not.
extends: default
rules:
  line-length: disable
  document-start: disable
  indentation: {spaces: 2, indent-sequences: whatever}
  comments: {min-spaces-from-content: 1}
