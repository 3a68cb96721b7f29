services {
  id   = "pg-main"
  name = "postgres"
  port = 5432
  tags = ["main"]
  tagged_addresses {
    lan = { address = "10.1.0.7", port = 5432 }
    wan = { address = "203.0.113.7", port = 15432 }
  }
  checks = [
    { name = "alive", ttl = "24h", status = "passing" },
    { alias_service = "web" }
  ]
}

services {
  id      = "pg-replica"
  name    = "postgres"
  port    = 5433
  address = "10.1.0.8"
  tags    = ["replica"]
  check {
    ttl    = "24h"
    status = "warning"
  }
}
