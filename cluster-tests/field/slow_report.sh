# shellcheck shell=bash
# A request that takes over two minutes is still matched with its response.

traffic() {
    serve 28016
    curl -s -o /dev/null shop.test:28016/wait=125/report
}

actual() {
    query "SELECT request_resource, response_code, Enum(response_status) FROM l7_flow_log
        WHERE server_port = 28016 AND duplicate = 0 AND Enum(observation_point) != 'c-p'"
    query "SELECT Sum(request), Sum(error), Sum(timeout) FROM application WHERE server_port = 28016
        AND time > now() - 7200"
}

expected() {
    echo /wait=125/report,200,normal
    echo 1,0,0
}
