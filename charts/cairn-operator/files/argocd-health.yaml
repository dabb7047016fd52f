# A patch for Argo CD's ConfigMap argocd-cm: the health of Cairn's five kinds.
data:
  resource.customizations.health.cairn.dev_EtcdBackup: &request |
    local status = obj.status or {}
    local ended = {Completed = "Healthy", Expired = "Healthy", Failed = "Degraded"}
    return {status = ended[status.phase or ""] or "Progressing", message = status.message or ""}
  resource.customizations.health.cairn.dev_EtcdRestore: *request

  resource.customizations.health.cairn.dev_EtcdCluster: |
    local status = obj.status or {}
    local found = {}
    for _, condition in ipairs(status.conditions or {}) do found[condition.type] = condition end
    local backups = found.BackupHealthy
    local lacksBackups = backups and backups.status ~= "True" and backups.reason ~= "Standby"
    if not found.Ready or status.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "waiting for the operator"}
    elseif found.Stalled and found.Stalled.status == "True" then
      return {status = "Degraded", message = found.Stalled.message}
    elseif status.phase == "Paused" or (status.phase == "Hibernated" and not lacksBackups) then
      return {status = "Suspended", message = found.Ready.message}
    elseif found.Ready.status == "Unknown" then
      return {status = "Unknown", message = found.Ready.message}
    elseif found.Ready.status ~= "True" then
      return {status = "Progressing", message = found.Ready.message}
    end

    if lacksBackups then
      local starts = backups.reason == "ArchiverStarting" or backups.reason == "AwaitingBase"
      return {status = starts and "Progressing" or "Degraded", message = backups.message}
    end
    return {status = "Healthy", message = found.Ready.message}

  resource.customizations.health.cairn.dev_EtcdRole: &access |
    local status = obj.status or {}
    local waits = {Applying = "Progressing", ClusterMissing = "Progressing", ClusterUnavailable = "Progressing", ClusterPaused = "Suspended"}
    for _, condition in ipairs(status.conditions or {}) do
      if condition.type == "Ready" and status.observedGeneration == obj.metadata.generation then
        local health = condition.status == "True" and "Healthy" or waits[condition.reason] or "Degraded"
        return {status = health, message = condition.message}
      end
    end
    return {status = "Progressing", message = "waiting for the operator"}
  resource.customizations.health.cairn.dev_EtcdUser: *access
