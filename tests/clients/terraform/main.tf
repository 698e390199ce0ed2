# Every resource of the Consul provider that quorate supports. scripts/try-clients applies this file
# with each `step` from 0 upwards, and expects the next plan to be empty. A step changes at most one
# attribute of a resource, so the plan also shows an update that has damaged another attribute.

terraform {
  required_providers {
    consul = { source = "hashicorp/consul" }
  }
}

provider "consul" { address = "127.0.0.1:8500" }

variable "step" { type = number }

# --- ACLs

resource "consul_acl_policy" "app" {
  name        = var.step < 4 ? "app" : "renamed"
  rules       = "key_prefix \"app/\" { policy = \"${var.step < 1 ? "read" : "write"}\" }"
  description = var.step < 2 ? "the application" : null
  datacenters = var.step < 3 ? ["dc1", "dc2"] : null
}

resource "consul_acl_policy" "node" {
  count = 2
  name  = "node-${count.index}"
  rules = "node \"node-${count.index}\" { policy = \"read\" }"
}

resource "consul_acl_role" "empty" {
  count = 2
  name  = "empty-${count.index}"
}

resource "consul_acl_role" "app" {
  name        = "app"
  description = var.step < 1 ? "the application" : null
  policies    = var.step < 5 ? [consul_acl_policy.app.id] : []
  service_identities {
    service_name = "web"
    datacenters  = var.step < 2 ? ["dc1"] : null
  }
  node_identities {
    node_name  = var.step < 3 ? "one" : "two"
    datacenter = "dc1"
  }
  templated_policies {
    template_name = "builtin/service"
    datacenters   = ["dc1"]
    template_variables { name = var.step < 4 ? "api" : "db" }
  }
}

resource "consul_acl_token" "app" {
  description = var.step < 1 ? "the application" : null
  local       = true
  policies    = [consul_acl_policy.node[var.step < 2 ? 0 : 1].name]
  roles       = var.step < 3 ? [consul_acl_role.app.name] : []
  service_identities {
    service_name = var.step < 4 ? "web" : "api"
    datacenters  = []
  }
  node_identities {
    node_name  = var.step < 5 ? "one" : "two"
    datacenter = "dc1"
  }
  templated_policies { template_name = "builtin/dns" }
}

resource "consul_acl_token" "expiring" {
  accessor_id     = "aaaaaaaa-1111-2222-3333-444444444444"
  description     = var.step < 1 ? "first" : "second"
  expiration_time = terraform_data.next_month.output
}

resource "terraform_data" "next_month" {
  input = timeadd(timestamp(), "720h")
  lifecycle { ignore_changes = [input] }
}

# An attachment reads its role or token, adds a link, and writes the whole object back.
resource "consul_acl_role" "attached" {
  name        = "attached"
  description = "has an attachment"
  service_identities { service_name = "web" }
  lifecycle { ignore_changes = [policies] }
}

resource "consul_acl_token" "attached" {
  count       = 2
  description = "has an attachment"
  service_identities { service_name = "web" }
  lifecycle { ignore_changes = [policies, roles] }
}

resource "consul_acl_role_policy_attachment" "app" {
  role_id = consul_acl_role.attached.id
  policy  = consul_acl_policy.node[var.step < 1 ? 0 : 1].name
}

resource "consul_acl_token_policy_attachment" "app" {
  token_id = consul_acl_token.attached[0].id
  policy   = consul_acl_policy.node[var.step < 1 ? 0 : 1].name
}

resource "consul_acl_token_role_attachment" "app" {
  token_id = consul_acl_token.attached[1].id
  role     = consul_acl_role.empty[var.step < 1 ? 0 : 1].name
}

resource "consul_acl_auth_method" "jobs" {
  name           = "jobs"
  type           = "jwt"
  display_name   = var.step < 1 ? "Jobs" : null
  description    = var.step < 2 ? "batch jobs" : null
  max_token_ttl  = var.step < 3 ? "5m" : "1h30m"
  token_locality = var.step < 4 ? "local" : "global"
  config_json = jsonencode({
    JWTValidationPubKeys = [file("issuer.pub")]
    JWTSupportedAlgs     = ["ES256"]
    BoundAudiences       = [var.step < 5 ? "first" : "second"]
    ClaimMappings        = { sub = "job" }
  })
}

resource "consul_acl_binding_rule" "jobs" {
  auth_method = consul_acl_auth_method.jobs.name
  description = var.step < 1 ? "batch jobs" : null
  selector    = var.step < 2 ? "value.job == backup" : null
  bind_type   = var.step < 3 ? "service" : "role"
  bind_name   = var.step < 4 ? "$${value.job}" : "app"
}

resource "consul_acl_binding_rule" "templated" {
  auth_method = consul_acl_auth_method.jobs.name
  bind_type   = "templated-policy"
  bind_name   = "builtin/service"
  bind_vars { name = var.step < 1 ? "$${value.job}" : "web" }
}

# --- The catalog and prepared queries

resource "consul_node" "router" {
  name    = "router"
  address = "127.0.1.1"
  meta    = { rack = var.step < 1 ? "a" : "b" }
}

resource "consul_node" "printer" {
  name    = "printer"
  address = var.step < 1 ? "127.0.1.2" : "127.0.1.3"
}

resource "consul_service" "web" {
  name                = "web"
  service_id          = "web-1"
  node                = consul_node.router.name
  address             = var.step < 1 ? "127.0.2.1" : "127.0.2.2"
  port                = var.step < 2 ? 80 : 8080
  tags                = var.step < 3 ? ["v2", "live"] : []
  meta                = var.step < 4 ? { team = "shop" } : {}
  weights             = { passing = 3, warning = 2 }
  enable_tag_override = true
  check {
    check_id                          = "http"
    name                              = "front page"
    notes                             = "run by an external monitor"
    status                            = "passing"
    http                              = "https://127.0.2.1/"
    method                            = "HEAD"
    tls_skip_verify                   = true
    interval                          = var.step < 5 ? "5s" : "1m30s"
    timeout                           = "1s"
    deregister_critical_service_after = "30s"
    header {
      name  = "Accept"
      value = ["text/html", "text/plain"]
    }
  }
}

resource "consul_agent_service" "cache" {
  name    = "cache"
  address = "127.0.3.1"
  port    = var.step < 1 ? 6379 : 6380
  tags    = var.step < 2 ? ["v2", "live"] : ["live"]
}

resource "consul_catalog_entry" "mail" {
  node    = "mail"
  address = var.step < 1 ? "127.0.4.1" : "127.0.4.2"
  service {
    id   = "smtp"
    name = "smtp"
    port = 25
    tags = ["live"]
  }
}

resource "consul_prepared_query" "shop" {
  name             = "shop"
  service          = "web"
  tags             = var.step < 1 ? ["live", "!canary"] : []
  only_passing     = var.step < 2
  near             = "_agent"
  ignore_check_ids = ["http"]
  node_meta        = { rack = "a" }
  service_meta     = var.step < 3 ? { team = "shop" } : {}
  dns { ttl = var.step < 4 ? "10s" : "90s" }
  failover {
    nearest_n   = var.step < 5 ? 3 : 1
    datacenters = ["dc3", "dc2"]
  }
}

resource "consul_prepared_query" "template" {
  name    = "nearest-"
  service = "$${match(1)}"
  connect = var.step < 1
  template {
    type              = "name_prefix_match"
    regexp            = "^nearest-(.*)$"
    remove_empty_tags = var.step < 2
  }
  failover {
    targets { datacenter = var.step < 3 ? "dc2" : "dc3" }
  }
}

# --- The KV store

resource "consul_keys" "app" {
  key {
    path   = "size"
    value  = var.step < 1 ? "1" : "2"
    flags  = var.step < 2 ? 7 : 0
    delete = true
  }
}

resource "consul_key_prefix" "app" {
  path_prefix = "app/"
  subkeys     = var.step < 1 ? { "a/b" = "1", empty = "" } : { "a/b" = "2" }
  subkey {
    path  = "flagged"
    value = "1"
    flags = var.step < 2 ? 7 : 8
  }
}

# --- The service mesh

resource "consul_intention" "api" {
  source_name      = var.step < 4 ? "web" : "*"
  destination_name = "api"
  action           = var.step < 1 ? "allow" : "deny"
  description      = var.step < 2 ? "the front end" : null
  meta             = { team = var.step < 3 ? "shop" : "billing" }
}

resource "consul_config_entry" "proxies" {
  kind = "proxy-defaults"
  name = "global"
  config_json = jsonencode({
    Config           = { local_connect_timeout_ms = var.step < 1 ? 1000 : 2000 }
    Meta             = { team = var.step < 2 ? "shop" : "billing" }
    AccessLogs       = {}
    Expose           = {}
    MeshGateway      = {}
    TransparentProxy = {}
  })
}

resource "consul_config_entry" "defaults" {
  kind = "service-defaults"
  name = "db"
  config_json = jsonencode({
    Protocol         = var.step < 1 ? "tcp" : "http"
    Expose           = {}
    MeshGateway      = {}
    TransparentProxy = {}
  })
}

resource "consul_config_entry" "intentions" {
  kind = "service-intentions"
  name = "db"
  config_json = jsonencode({
    Meta = { team = var.step < 2 ? "shop" : "billing" }
    Sources = [
      { Name = "web", Action = var.step < 1 ? "allow" : "deny", Precedence = 9, Type = "consul" },
      { Name = "*", Action = "deny", Precedence = 8, Type = "consul" },
    ]
  })
}

resource "consul_config_entry_service_defaults" "web" {
  name                     = "web"
  protocol                 = var.step < 1 ? "tcp" : "http"
  local_connect_timeout_ms = var.step < 2 ? 1000 : null
  max_inbound_connections  = 100
  meta                     = { team = var.step < 3 ? "shop" : "billing" }
  expose {
    paths {
      path            = "/metrics"
      protocol        = "http"
      local_path_port = 8080
      listener_port   = var.step < 4 ? 21500 : 21501
    }
  }
  upstream_config {
    defaults {
      connect_timeout_ms = var.step < 5 ? 1000 : 2000
      # The provider crashes if one of these blocks is missing here, or in the response.
      limits {}
      mesh_gateway { mode = "none" }
      passive_health_check {
        interval           = "10s"
        base_ejection_time = "30s"
      }
    }
  }
  # The provider always reads these two blocks back, so it would plan to remove them.
  mesh_gateway { mode = "" }
  transparent_proxy {
    outbound_listener_port = 0
    dialed_directly        = false
  }
}

resource "consul_config_entry_service_intentions" "cache" {
  name = "cache"
  meta = { team = var.step < 1 ? "shop" : "billing" }
  sources {
    name        = "web"
    type        = "consul"
    precedence  = 9
    action      = var.step < 2 ? "allow" : "deny"
    description = var.step < 3 ? "the front end" : null
  }
  sources {
    name       = var.step < 4 ? "api" : "batch"
    type       = "consul"
    precedence = 9
    action     = "allow"
  }
}

resource "consul_certificate_authority" "mesh" {
  connect_provider = "consul"
  config_json = jsonencode({
    LeafCertTTL         = var.step < 1 ? "48h" : "24h"
    IntermediateCertTTL = "8760h"
  })
}

# --- The servers

resource "consul_autopilot_config" "servers" {
  cleanup_dead_servers      = var.step < 1
  last_contact_threshold    = var.step < 2 ? "500ms" : "2s"
  max_trailing_logs         = var.step < 3 ? 300 : 400
  server_stabilization_time = var.step < 4 ? "20s" : "1m0s"
}
