# The settings of Zensical. The navigation is added from docs/README.md.
site_name: swarmlet
site_description: The manual of swarmlet, a cluster manager for 2 to 50 machines
extra_css: [manual.css]

theme:
  font: false  # the default fonts would come from an outside server
  features:
    - navigation.footer
    - navigation.sections
    - navigation.tabs
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

plugins:
  - search:
      # A section is found only if it has every word of the query. So the filler words of a
      # question, such as "How do I", count as separators, like spaces and punctuation.
      separator: "[\\s\\-_,;:!?=\\[\\]()\"`/]+|\\.(?!\\d)|\\b(?:\
        [Hh]ow|[Ww]hat|[Ww]hich|[Ww]here|[Ww]hen|[Dd]o|[Dd]oes|[Cc]an|[Ii]s|[Aa]re|must|should|\
        [Ii]|my|we|our|you|your|it|there|[Aa]n?|[Tt]he|to|of|in|on|for|with|from|get|use|see)\\b"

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
