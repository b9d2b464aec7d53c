"""Follow the runbooks and guides on real servers, and count the events afterwards."""
