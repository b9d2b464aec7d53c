# A complete setup to try Pillarbox. The passwords are public, so do not use it in production.
# See docs/operations/deployment.md.
#
#   docker compose up --build --detach
#   docker compose run --rm order
#   docker compose logs consumer
name: pillarbox-shop

x-app: &app
  build: .
  environment: &environment
    PILLARBOX_DATABASE: postgresql+psycopg://shop:shop@database:5432/shop
    PILLARBOX_BROKER: amqp://shop:shop@broker:5672/%2F
  depends_on:
    init: { condition: service_completed_successfully }
  restart: unless-stopped
  # Longer than the shutdown timeouts, so that events in flight are finished.
  stop_grace_period: 40s
  # Without this, the command is PID 1, which ignores a SIGTERM that arrives while it is still importing.
  init: true
  read_only: true
  tmpfs: [/tmp]  # for `pillarbox reconcile`
  cap_drop: [ALL]

x-job: &job
  <<: *app
  restart: "no"
  healthcheck: { disable: true }

services:
  database:
    image: postgres:15
    environment: { POSTGRES_USER: shop, POSTGRES_PASSWORD: shop }
    volumes: ["database:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, shop]
      interval: 2s
      retries: 60

  broker:
    image: rabbitmq:4.2-management # consumers ask the management API for their queues' policies
    hostname: broker # RabbitMQ stores its data under the host name
    user: rabbitmq # a health check that runs as root can create an Erlang cookie that the server cannot read
    environment: { RABBITMQ_DEFAULT_USER: shop, RABBITMQ_DEFAULT_PASS: shop }
    volumes: ["broker:/var/lib/rabbitmq"]
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, check_port_connectivity]
      interval: 5s
      retries: 30

  # Creates the tables, and the consumer's queue before the relay publishes.
  init:
    <<: *job
    command: [sh, -c, "pillarbox --app shop:box init && python shop.py setup"]
    depends_on:
      database: { condition: service_healthy }
      broker: { condition: service_healthy }

  # The relay uses the image's command. The relay and the consumer both use the image's health check.
  relay:
    <<: *app

  consumer:
    <<: *app
    command: [pillarbox, consume, "shop:consumer", --http, "0.0.0.0:9464"]

  dashboard:
    <<: *app
    command: [uvicorn, "dashboard:app", --host, 0.0.0.0, --port, "9470", --no-access-log]
    environment:
      <<: *environment
      DASHBOARD_PASSWORD: shop
    ports: ["127.0.0.1:9470:9470"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:9470/health', timeout=4)"]

  # Saves one order and its event. The profile keeps `docker compose up` from starting it.
  order:
    <<: *job
    command: [python, shop.py, order]
    profiles: [tools]

volumes:
  database:
  broker:
