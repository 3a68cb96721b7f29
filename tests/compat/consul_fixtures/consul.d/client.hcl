# The host itself
node_name  = "shop-1"
node_meta  = { rack = "r12", "Owner" = "shop team" }

recursors = ["127.0.0.53"]
enable_local_script_checks = true

dns_config {
  only_passing = false
  node_ttl     = "30s"
  service_ttl {
    "*"    = "5s"
    "web*" = "10s"
  }
  soa { min_ttl = 5 }
}

ui = true

watches = [
  {
    type = "keyprefix"
    prefix = "shop/"
    args = ["/bin/true", "shop changed"]
  }
]
