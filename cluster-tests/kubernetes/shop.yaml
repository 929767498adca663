# Sample application for the Kubernetes test, covering each way to reach a service:
#   buyer -> front (ClusterIP), front -> catalog (ClusterIP), front -> pay (NodePort),
#   catalog -> stock (pod IP)
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Service
metadata: {name: front, namespace: shop}
spec:
  selector: {app: front}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: catalog, namespace: shop}
spec:
  selector: {app: catalog}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: pay, namespace: shop}
spec:
  type: NodePort
  selector: {app: pay}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: stock, namespace: shop}
spec:
  clusterIP: None
  selector: {app: stock}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: catalog, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: catalog}}
  template:
    metadata: {labels: {app: catalog}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: docker.io/local/shop:1
          imagePullPolicy: Never
          env: [{name: ASKS_FILE, value: /addresses/stock}]
          volumeMounts: [{name: addresses, mountPath: /addresses}]
      volumes:
        - name: addresses
          hostPath: {path: ADDRESSES}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  template:
    metadata: {labels: {app: pay}, annotations: {owner: money}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: docker.io/local/shop:1
          imagePullPolicy: Never
          env: [{name: STAGE, value: live}, {name: BANK_PASSWORD, value: sesame}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: stock, namespace: shop}
spec:
  serviceName: stock
  selector: {matchLabels: {app: stock}}
  template:
    metadata: {labels: {app: stock}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: server, image: docker.io/local/shop:1, imagePullPolicy: Never}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: front, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: front}}
  template:
    metadata: {labels: {app: front}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: docker.io/local/shop:1
          imagePullPolicy: Never
          env:
            - name: MACHINE
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - name: ASKS
              value: http://$(CATALOG_SERVICE_HOST)/cgi-bin/call http://$(MACHINE):30080/cgi-bin/call
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: buyer, namespace: shop}
spec:
  selector: {matchLabels: {app: buyer}}
  template:
    metadata: {labels: {app: buyer}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: buyer
          image: docker.io/local/shop:1
          imagePullPolicy: Never
          command:
            - sh
            - -c
            - while :; do timeout 5 wget -q -O- http://$(FRONT_SERVICE_HOST)/cgi-bin/call; sleep 0.2; done
