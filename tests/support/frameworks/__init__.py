"""Run the web servers, task workers and Django project with which the integrations are tested."""
