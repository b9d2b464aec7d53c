"""The simulation around the services: devices, SMS gateway, fault injection, live view, audit and measurements."""
