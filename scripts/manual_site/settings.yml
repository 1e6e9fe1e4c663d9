# The settings of Zensical. The navigation is added from docs/contents.md.
site_name: swarmlet
site_description: The manual of swarmlet, a cluster manager for 2 to 50 machines
extra_css: [manual.css]
extra_javascript: [{path: search-dialog.js, type: module}]

theme:
  custom_dir: theme
  font: false  # the default fonts would come from an outside server
  features:
    - navigation.footer
    - navigation.sections
    - navigation.tabs
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

validation:
  invalid_links: true
  invalid_link_anchors: true

# Only what GitHub shows too, so that a page reads the same in the repository.
markdown_extensions:
  - tables
  - sane_lists
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: {kwds: {case: lower}}  # gives headings the anchors that they have on GitHub
