# Three servers and an agent on this machine, to try and to develop with:
#
#     docker compose -f configs/containers/compose.yaml up        (or podman-compose)
#
# Then 127.0.0.1:8500 answers Consul's API and 127.0.0.1:8600 DNS. docs/containers.md has the rest.
x-coordd: &coordd
  image: ${COORDD_IMAGE:-coordd}
  build: {context: ../.., dockerfile: configs/containers/Containerfile}
  read_only: true
  restart: unless-stopped
  # The service `secret` generates the secret once. Containers that start earlier wait for it.
  entrypoint: [sh, -c, 'until [ -s /secret/cluster ]; do sleep 0.1; done; exec "$$@"', sh]

x-server: &server
  <<: *coordd
  command: [coordd]
  environment:
    COORDD_CLUSTER_NAME: main
    COORDD_EXPECT: 3
    # Only for development: servers on empty volumes create an empty cluster, even after a loss of data.
    COORDD_AUTO_BOOTSTRAP: "true"
    COORDD_JOIN: s1,s2,s3
    COORDD_SECRET_FILE: /secret/cluster
    # Everything is allowed, unless you create the files as in docs/containers.md, and uncomment these and the agent's line:
    #COORDD_INITIAL_ACL_MANAGEMENT_TOKEN_FILE: /secret/management
    #COORDD_INITIAL_ACL_TOKENS: name=agent token_file=/secret/agent rules_file=/secret/agent.hcl

services:
  secret:
    <<: *coordd
    restart: "no"
    entrypoint: [sh, -c, '[ -s /secret/cluster ] || exec coordctl keygen cluster --out /secret/cluster']
    volumes: ['secret:/secret']
  s1: {<<: *server, hostname: s1, volumes: ['s1:/data', 'secret:/secret:ro']}
  s2: {<<: *server, hostname: s2, volumes: ['s2:/data', 'secret:/secret:ro']}
  s3: {<<: *server, hostname: s3, volumes: ['s3:/data', 'secret:/secret:ro']}
  agent:
    <<: *coordd
    hostname: agent
    command: [coordd-agent]
    environment:
      COORDD_AGENT_JOIN: s1,s2,s3
      COORDD_AGENT_SECRET_FILE: /secret/cluster
      #COORDD_AGENT_TOKEN_FILE: /secret/agent
    volumes: ['agent:/data', 'secret:/secret:ro']
    ports: ['127.0.0.1:${HTTP_PORT:-8500}:8500', '127.0.0.1:${DNS_PORT:-8600}:8600/udp', '127.0.0.1:${DNS_PORT:-8600}:8600']

volumes: {secret: {}, s1: {}, s2: {}, s3: {}, agent: {}}
