# The workflows pin each action to a commit. Dependabot updates the commit and the version in the comment after it.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    cooldown:
      default-days: 7  # A compromised release is usually withdrawn within days.
    groups:
      actions:
        patterns: ["*"]
