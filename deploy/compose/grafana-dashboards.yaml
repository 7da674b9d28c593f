apiVersion: 1
providers:
  - name: quorate
    options: {path: /etc/grafana/dashboards}
