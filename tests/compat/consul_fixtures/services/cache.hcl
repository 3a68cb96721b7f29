service = {
  name = "redis"   // the one that is shared
  port = 6379
  token = "6f2a1c55-0d3e-4f6b-8a67-90f4f5a1c003"
  meta { note = "für alle" }
  /* the old check:
  check { script = "redis-cli ping" } */
  check = { id = "redis-ttl", ttl = "24h", status = "passing", notes = "set by its own script" }
}
